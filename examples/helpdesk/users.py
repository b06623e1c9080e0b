"""Users, whose e-mail addresses are unique across all tenants."""

from kvbus import Conflict
from store import Store, User


def sign_up(store: Store, tenant: str, email: str, user: User) -> bool:
    """Return False if the address is taken."""
    email = email.lower()
    try:
        store.tenant_by_email.put(email, tenant, if_rev=0)
    except Conflict:
        if store.tenant_by_email.get(email) != tenant:
            return False
    try:
        store.users.put((tenant, email), user, if_rev=0)
    except Conflict:
        return False
    return True

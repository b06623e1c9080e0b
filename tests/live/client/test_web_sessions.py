"""Web application sessions survive while the nodes that store them are killed and restarted in turn."""

from collections.abc import Callable, Iterator
from threading import Event, Thread
from types import ModuleType

import pytest

from tests.live.local_cluster import LocalCluster, local_cluster
from tests.live.polling import wait_for

pytest.importorskip("django")
pytest.importorskip("flask_session")
import django
import flask
import flask_session
from django.conf import settings
from django.http import HttpRequest, HttpResponse
from django.test import Client as DjangoBrowser
from django.urls import path

from kvbus.contrib.cachelib import KvbusCache

VISITORS = 4
PAUSE_SECONDS = 0.05
PAGES_AFTER_RESTART = 7
Visit = Callable[[str], str]
"""Requests a page as one visitor and returns its text."""


@pytest.fixture
def cluster(tmp_path) -> Iterator[LocalCluster]:
    with local_cluster(tmp_path / "cluster", mode="cp") as running:
        yield running


def django_shop(cluster: LocalCluster) -> Callable[[], Visit]:
    def login(request: HttpRequest, name: str) -> HttpResponse:
        request.session.update({"name": name, "visits": 0})
        return HttpResponse()

    def index(request: HttpRequest) -> HttpResponse:
        request.session["visits"] = request.session.get("visits", 0) + 1
        return HttpResponse(f"{request.session.get('name')}, visit {request.session['visits']}")

    urls = ModuleType("urls")
    vars(urls)["urlpatterns"] = [path("", index), path("login/<name>", login)]
    settings.configure(
        ALLOWED_HOSTS=["testserver"],
        CACHES={"default": {"BACKEND": "kvbus.contrib.django.KvbusCache", "LOCATION": cluster.addresses}},
        MIDDLEWARE=["django.contrib.sessions.middleware.SessionMiddleware"],
        ROOT_URLCONF=urls,
        SECRET_KEY="a test's",
        SESSION_ENGINE="django.contrib.sessions.backends.cache",
    )
    django.setup()

    def browser() -> Visit:
        opened = DjangoBrowser()
        return lambda page: str(opened.get(page).content.decode())

    return browser


def flask_shop(cluster: LocalCluster) -> Callable[[], Visit]:
    app = flask.Flask("shop")
    app.config.update(SESSION_TYPE="cachelib", SESSION_CACHELIB=KvbusCache(cluster.addresses), TESTING=True)
    flask_session.Session(app)

    @app.route("/login/<name>")
    def login(name: str) -> str:
        flask.session.update({"name": name, "visits": 0})
        return ""

    @app.route("/")
    def index() -> str:
        flask.session["visits"] = flask.session.get("visits", 0) + 1
        return f"{flask.session.get('name')}, visit {flask.session['visits']}"

    def browser() -> Visit:
        opened = app.test_client()
        return lambda page: str(opened.get(page).text)

    return browser


@pytest.mark.slow
def test_sessions_survive_node_failures(cluster: LocalCluster) -> None:
    over = Event()
    seen: dict[str, list[str]] = {}

    def stay(name: str, visit: Visit) -> None:
        visit(f"/login/{name}")
        while not over.wait(PAUSE_SECONDS):
            seen[name].append(visit("/"))

    def wait_for_visits() -> None:
        """An election takes about as long as a restart, so the next failure could find the visitors still waiting."""
        goals = {name: len(pages) + PAGES_AFTER_RESTART for name, pages in seen.items()}
        wait_for(lambda: all(len(seen[name]) >= goal for name, goal in goals.items()), "a visitor gets no more pages")

    browsers = {"Django": django_shop(cluster), "Flask": flask_shop(cluster)}
    people = {f"{shop} {number}": browser() for shop, browser in browsers.items() for number in range(VISITORS)}
    seen.update({name: [] for name in people})
    threads = [Thread(target=stay, args=person) for person in people.items()]
    for thread in threads:
        thread.start()
    try:
        for node in cluster.names:
            cluster.kill(node)
            over.wait(1)
            cluster.start(node)
            wait_for_visits()
    finally:
        over.set()
        for thread in threads:
            thread.join()
    for name, pages in seen.items():
        assert len(pages) > 20
        assert pages == [f"{name}, visit {number}" for number in range(1, len(pages) + 1)]

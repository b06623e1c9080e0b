"""The ``dump`` and ``load`` commands."""

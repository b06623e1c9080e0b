"""The ``dump`` and ``load`` commands and their file formats."""

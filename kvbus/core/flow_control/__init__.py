"""The limits that the request queue shares with the parser and the modes."""

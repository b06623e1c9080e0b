"""The commands on keys. Each is a pure function of a view and the request's arguments, including the command's name."""

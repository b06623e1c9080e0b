"""The vocabulary and tables that all other packages share. They use no clock, socket, file or thread."""

"""Operating system facilities that several layers use: child processes, DNS, shell quoting and text files."""

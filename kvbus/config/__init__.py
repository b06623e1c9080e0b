"""Node configuration: the schema of the file, its validation, and warnings about likely mistakes."""

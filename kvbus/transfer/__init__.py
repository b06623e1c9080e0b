"""Bulk export and import: the dump format, the import formats and the bulk writer."""

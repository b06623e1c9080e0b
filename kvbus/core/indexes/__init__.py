"""Secondary indexes, as the code outside the CP mode sees them: definitions, encodings, queries and the setting."""

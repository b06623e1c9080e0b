"""The benchmark of everyday calls other than gets and puts."""

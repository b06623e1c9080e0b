"""The keys, values and options of collections. Unlike the layers, these modules perform no I/O."""

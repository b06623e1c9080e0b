"""Flow control: which client request starts or is refused, and how fast writes may enter the storage engines."""

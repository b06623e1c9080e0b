"""The storage mechanisms that work on any engine, and that the node, the modes and the engines share."""

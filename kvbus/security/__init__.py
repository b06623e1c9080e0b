"""Reading and generating credentials files. These files identify a cluster's nodes and authorize its clients."""

# The HTTP addresses of the nodes. These are the defaults of kvbus cluster up.
- targets: ["127.0.0.1:7403", "127.0.0.1:7413", "127.0.0.1:7423"]

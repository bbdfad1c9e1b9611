"""The gossip protocol as a pure library: no sockets, clocks or threads. Start with `node.Node`."""

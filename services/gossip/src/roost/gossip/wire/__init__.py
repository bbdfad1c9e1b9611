"""The gossip wire format: encoding, decoding and encryption of packets and records."""

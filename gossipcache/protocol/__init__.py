"""What nodes sign, and how it is written: keys, manifests, and the encoding of all messages."""

"""Check that this code reads what earlier releases have written, and writes what they can read."""

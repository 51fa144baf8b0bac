"""Scripts that drive other tools from a separate virtual environment."""

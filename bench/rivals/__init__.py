"""Scripts that need other tools, and run in a separate virtual environment."""

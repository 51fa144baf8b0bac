"""Tests for announcements, download sessions and parent selection."""

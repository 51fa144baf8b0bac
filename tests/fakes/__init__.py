"""Test doubles and builders of test data, shared across the test suite."""

"""The documents and files that the package shares with the native library."""

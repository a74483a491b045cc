"""What the package needs of its process and machine: files, signals and threads."""

"""The parts of ``millrace.Trainer``; see docs/python.md."""

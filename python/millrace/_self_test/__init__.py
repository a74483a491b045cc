"""The checks of ``millrace doctor --self-test`` that need Python."""

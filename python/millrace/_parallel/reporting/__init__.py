"""Tells the user where a module's calls ran: in notes and warnings, in ``explain``, and on a web page."""

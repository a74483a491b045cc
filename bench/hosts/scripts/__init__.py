"""What runs on the hosts. The first message names a script, which then reports after each of its turns."""

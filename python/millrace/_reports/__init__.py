"""What a run tells its caller: events, progress, its plan and a verification's result."""

set(SETUP planner.cc)

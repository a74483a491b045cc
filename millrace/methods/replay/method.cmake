set(SETUP *.cc internal/*.cc)

set(SETUP *.cc search/command.cc)
set(FUZZED *.cc)

set(SETUP tune_args.cc)
set(FUZZED record.cc)

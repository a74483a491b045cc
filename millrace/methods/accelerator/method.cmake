set(SETUP map_args.cc *_report.cc mapping_svg.cc)
set(FUZZED hardware.cc)

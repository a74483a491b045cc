set(SETUP fusion_config.cc)

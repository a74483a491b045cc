set(SETUP commands/*.cc)

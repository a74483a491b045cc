set(SETUP latency_checks.cc latency_model_json.cc layer_features.cc observe_run.cc)

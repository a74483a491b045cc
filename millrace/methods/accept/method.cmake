set(SETUP latency_model_json.cc observe_run.cc)

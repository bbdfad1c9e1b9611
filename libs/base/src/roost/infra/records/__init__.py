"""What gateways, workers and the coordinator share of the records of requests, loads and unloads."""

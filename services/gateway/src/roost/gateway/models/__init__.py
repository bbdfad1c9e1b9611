"""What the gateway knows of the cluster's models, and who may use them."""

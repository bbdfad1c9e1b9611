"""The shared domain model: worker reports, the model catalogue, the cluster view and errors. Pure."""

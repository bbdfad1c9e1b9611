"""A worker's GPUs: find them, choose which models go on them, and measure their memory."""

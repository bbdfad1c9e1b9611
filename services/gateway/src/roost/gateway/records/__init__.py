"""The record of each request, and the token quotas that rest on those records."""

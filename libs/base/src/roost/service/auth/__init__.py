"""Who may do what: identities from certificates, tokens and addresses, one table of roles, and the interceptor that holds it."""

"""What a gateway shares with the others: stored responses, and the use of tenants' limits."""

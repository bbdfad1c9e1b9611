"""Leader election among coordinators.

`leadership` holds the local state; `election` elects through etcd, and `kubernetes` through a Lease object.
"""

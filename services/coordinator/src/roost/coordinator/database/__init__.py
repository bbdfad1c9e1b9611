"""The coordinator's database, on SQLite or PostgreSQL. Only this package imports SQLAlchemy, and only if there is a database."""

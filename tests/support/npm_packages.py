"""Install npm packages for tests, always with the same dependencies."""

# An npm package names ranges of its dependencies. Without a date, a release of any of them could fail a test, even while it is uploaded.
PUBLISHED_BEFORE = "2026-12-31"
NPM_INSTALL = ("npm", "install", "--before", PUBLISHED_BEFORE, "--no-audit", "--no-fund", "--loglevel", "error")

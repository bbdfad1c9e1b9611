"""Pure logic of the chaos tests: scenarios, seeded fault schedules, stream checks, verdicts and the report."""

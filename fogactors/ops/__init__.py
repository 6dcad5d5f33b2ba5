"""Operations shared by the CLI and the web console: status reports, diagnostics, dead letters and migration."""

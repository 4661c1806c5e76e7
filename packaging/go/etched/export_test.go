package etched

// UseWatchdog makes Start behave as on macOS.
func UseWatchdog() { needsWatchdog = true }

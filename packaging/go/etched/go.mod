module etched.local/etched

go 1.27.0

package harness

// Tests keep little memory, but receive large responses, so Go would collect garbage after every few of them. The ballast
// counts as live heap, and its pages are never touched. GOGC would also change the servers that a test starts.
var ballast []byte

func init() { ballast = make([]byte, 64<<20) }

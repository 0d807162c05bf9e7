package head

// SkipSetIDs has the effect of churn: the next label set gets an ID that is higher by n.
func (h *Head) SkipSetIDs(n uint64) { h.index.lastID.set += n }

package signal

import "github.com/varvedb/varve/gpu/allocation"

// Name moves the stage's state to the clusters that have just got a name.
func (t *Tracker) Name(n allocation.Naming) {
	allocation.Rekey(t.fallen, func(port signalKey, _ float64) signalKey {
		port.cluster = n.OfNode(port.cluster, port.node)
		return port
	})
}

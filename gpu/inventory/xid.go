package inventory

import "cmp"

// An XID is an error code of NVIDIA's driver.

// Classes of XID errors. They follow the actions in NVIDIA's XID catalog, https://docs.nvidia.com/deploy/xid-errors/.
const (
	classApplication = "application" // The job must be restarted.
	classSecondary   = "secondary"   // A consequence of another error.
	classWatch       = "watch"       // No immediate action.
	classLink        = "link"        // An NVLink error.
	classReset       = "reset"       // The GPU is unhealthy until it is reset.
	classNode        = "node"        // The GPU is unhealthy until its node is rebooted or repaired.
	classUnknown     = "unknown"
)

// xidOffTheBus is the code with which a GPU stops responding altogether.
const xidOffTheBus = 79

// xidRank orders the codes that make a GPU unhealthy by their urgency. It is 0 for all others.
func xidRank(code int) int {
	switch class := xidClass(code); {
	case class == classNode:
		return 3
	case code == 136 || code == 155 || code == 156: // Their alerts are warnings.
		return 1
	case class == classReset:
		return 2
	}
	return 0
}

// compareXIDs orders codes by how much they say about the hardware.
func compareXIDs(a, b int) int {
	weight := func(code int) int {
		switch {
		case xidRank(code) > 0, xidMayStopJobs(code):
			return 3 + xidRank(code)
		case xidWarns(code):
			return 2
		case xidClass(code) == classApplication:
			return 1
		}
		return 0
	}
	return cmp.Or(cmp.Compare(weight(a), weight(b)), cmp.Compare(a, b))
}

// xidMayStopJobs reports whether a code is a hardware fault that leaves the GPU usable: a link error, or a contained
// memory error.
func xidMayStopJobs(code int) bool { return xidClass(code) == classLink || code == 94 }

// xidWarns reports whether a code may be a hardware fault, although the GPU goes on working.
func xidWarns(code int) bool { return xidClass(code) == classWatch || xidClass(code) == classUnknown }

func xidClass(code int) string {
	switch code {
	case 8, 11, 13, 25, 31, 32, 69, 94:
		return classApplication
	case 43, 45, 154:
		return classSecondary
	case 63, 92, 121, 157:
		return classWatch
	case 74, 144, 145, 146, 147, 148, 149, 150:
		return classLink
	case 46, 48, 62, 64, 95, 109, 110, 119, 120, 136, 140, 143, 155, 156, 158, 171, 172:
		return classReset
	case 54, 79:
		return classNode
	}
	return classUnknown
}

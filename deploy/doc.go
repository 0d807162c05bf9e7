// Package deploy contains deployment manifests, dashboards and alerts. Its tests validate these files.
package deploy

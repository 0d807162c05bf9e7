package source

import (
	"slices"

	"github.com/prometheus/prometheus/model/labels"
)

// Under Kubernetes' Dynamic Resource Allocation (DRA), a pod requests no GPUs. One fact says that a claim has a device,
// and another that the claim is reserved for the pod. Both describe the same object, so they are in the same feed.

// joinClaims indexes a request for each device of a claim. If several pods share the claim, only the exporter knows
// their parts, so each just needs a GPU. Pods that have requests are left out, because Kubernetes may meet those with a
// claim.
func (s *Step) joinClaims(feeds []*feed) {
	var requests []*Row
	type readKey struct {
		of    *Read
		field Field
	}
	reads := map[readKey]*Read{}
	for _, f := range feeds {
		consumers := f.claimConsumers()
		if len(consumers) == 0 {
			continue
		}
		isOfCluster := func(r *Row) bool { return r.feed.cluster == f.cluster }
		for _, r := range f.rows {
			if r.Field != fieldClaimDevice {
				continue
			}
			claim := r.resourceClaim()
			pods := consumers[claim]
			key := readKey{r.Read, FieldRequest}
			if len(pods) > 1 {
				key.field = fieldNeedsGPU
			}
			if reads[key] == nil {
				reads[key] = r.newRead(key.field, r.metric, r.Schema, r.Scan)
			}
			for _, pod := range pods {
				if !slices.ContainsFunc(s.Requested[WorkloadKey{claim.Namespace, pod}], isOfCluster) {
					request := r
					request.Read, request.LabelSet = reads[key], r.labelsOfRequest(pod)
					requests = append(requests, &request)
				}
			}
		}
	}
	for _, r := range requests {
		s.indexUnlessLapsed(r)
	}
}

// claimConsumers returns the names of the pods for which each claim is reserved.
func (f *feed) claimConsumers() map[WorkloadKey][]string {
	consumers := map[WorkloadKey][]string{}
	for i := range f.rows {
		if r := &f.rows[i]; r.Field == fieldClaimConsumer {
			consumers[r.resourceClaim()] = append(consumers[r.resourceClaim()], r.First(r.Labels.Consumer))
		}
	}
	return consumers
}

// resourceClaim returns the namespace and the name of a row's claim.
func (r *Row) resourceClaim() WorkloadKey {
	return WorkloadKey{r.First(r.Labels.Namespace), r.First(r.Labels.Claim)}
}

// labelsOfRequest returns the labels of a claim's device, with the pod and the node that a request names.
func (r *Row) labelsOfRequest(pod string) *LabelSet {
	b := labels.NewBuilder(labels.New(slices.Concat(r.labels, r.others)...))
	b.Set(FactNodeLabels[0], r.First(r.Labels.Pool))
	if len(r.Labels.Pod) > 0 {
		b.Set(r.Labels.Pod[0], pod)
	}
	return newLabelSet(r.Schema.appendKey(nil, b.Labels()))
}

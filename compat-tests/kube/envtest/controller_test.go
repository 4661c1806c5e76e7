package controller

import (
	"fmt"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	corev1 "k8s.io/api/core/v1"
	metav1 "k8s.io/apimachinery/pkg/apis/meta/v1"
	"k8s.io/apimachinery/pkg/apis/meta/v1/unstructured"
	"k8s.io/apimachinery/pkg/types"
	"sigs.k8s.io/controller-runtime/pkg/client"
)

const (
	deadline = time.Minute
	// pollInterval is the default of Gomega's Eventually, which most envtest suites use.
	pollInterval = 10 * time.Millisecond
)

// createSite creates a Site in a new namespace, and waits for the controller.
func createSite(t *testing.T, pages int64, title string) *unstructured.Unstructured {
	t.Helper()
	namespace := &corev1.Namespace{ObjectMeta: metav1.ObjectMeta{GenerateName: "test-"}}
	require.NoError(t, api.Create(t.Context(), namespace))
	site := newSite()
	site.SetNamespace(namespace.Name)
	site.SetName("site")
	site.Object["spec"] = map[string]any{"pages": pages, "title": title}
	require.NoError(t, api.Create(t.Context(), site))
	awaitReconciled(t, site)
	return site
}

// changeSite replaces the spec, and waits for the controller.
func changeSite(t *testing.T, site *unstructured.Unstructured, pages int64, title string) {
	t.Helper()
	patch := fmt.Appendf(nil, `{"spec":{"pages":%d,"title":%q}}`, pages, title)
	require.NoError(t, api.Patch(t.Context(), site, client.RawPatch(types.MergePatchType, patch)))
	awaitReconciled(t, site)
}

func awaitReconciled(t *testing.T, site *unstructured.Unstructured) {
	t.Helper()
	require.Eventually(t, func() bool {
		err := api.Get(t.Context(), client.ObjectKeyFromObject(site), site)
		observed, _, _ := unstructured.NestedInt64(site.Object, "status", "observedGeneration")
		return err == nil && observed == site.GetGeneration()
	}, deadline, pollInterval)
}

// awaitPages waits until the Site has exactly this many pages, all with this title.
func awaitPages(t *testing.T, site client.Object, count int, title string) []corev1.ConfigMap {
	t.Helper()
	var pages corev1.ConfigMapList
	require.Eventually(t, func() bool {
		if api.List(t.Context(), &pages, client.InNamespace(site.GetNamespace())) != nil {
			return false
		}
		for _, page := range pages.Items {
			if page.Data["title"] != title {
				return false
			}
		}
		return len(pages.Items) == count
	}, deadline, pollInterval)
	return pages.Items
}

func TestSiteOwnsItsPages(t *testing.T) {
	site := createSite(t, 3, "first")
	for _, page := range awaitPages(t, site, 3, "first") {
		require.True(t, metav1.IsControlledBy(&page, site))
	}
}

func TestTitleChangeUpdatesAllPages(t *testing.T) {
	site := createSite(t, 3, "first")
	changeSite(t, site, 3, "second")
	awaitPages(t, site, 3, "second")
}

func TestScalingAddsAndDeletesPages(t *testing.T) {
	site := createSite(t, 1, "first")
	for _, count := range []int{5, 2, 0} {
		changeSite(t, site, int64(count), "first")
		awaitPages(t, site, count, "first")
	}
}

func TestDeletedPageIsRecreated(t *testing.T) {
	site := createSite(t, 3, "first")
	deleted := awaitPages(t, site, 3, "first")[0]
	require.NoError(t, api.Delete(t.Context(), &deleted))
	require.NotEqual(t, deleted.UID, awaitPages(t, site, 3, "first")[0].UID)
}

func TestEditedPageIsReverted(t *testing.T) {
	site := createSite(t, 3, "first")
	edited := awaitPages(t, site, 3, "first")[0]
	edited.Data["title"] = "edited"
	require.NoError(t, api.Update(t.Context(), &edited))
	awaitPages(t, site, 3, "first")
}

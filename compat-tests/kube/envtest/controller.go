// Package controller is a small Kubernetes controller, which exists so that its envtest tests can be timed. For each
// Site, it maintains one ConfigMap per page.
package controller

import (
	"context"
	"fmt"

	corev1 "k8s.io/api/core/v1"
	metav1 "k8s.io/apimachinery/pkg/apis/meta/v1"
	"k8s.io/apimachinery/pkg/apis/meta/v1/unstructured"
	"sigs.k8s.io/controller-runtime/pkg/builder"
	"sigs.k8s.io/controller-runtime/pkg/client"
	"sigs.k8s.io/controller-runtime/pkg/controller/controllerutil"
	"sigs.k8s.io/controller-runtime/pkg/manager"
	"sigs.k8s.io/controller-runtime/pkg/reconcile"
)

// siteLabel is the label of a page that names its Site.
const siteLabel = "example.com/site"

// newSite returns an empty Site. It is unstructured, so the module needs no generated code.
func newSite() *unstructured.Unstructured {
	return &unstructured.Unstructured{Object: map[string]any{"apiVersion": "example.com/v1", "kind": "Site"}}
}

type reconciler struct{ client.Client }

// Register adds the controller to a manager.
func Register(m manager.Manager) error {
	return builder.ControllerManagedBy(m).For(newSite()).Owns(&corev1.ConfigMap{}).Complete(reconciler{m.GetClient()})
}

// Reconcile updates the pages of a Site, and then records its generation in the status.
func (r reconciler) Reconcile(ctx context.Context, request reconcile.Request) (reconcile.Result, error) {
	site := newSite()
	if err := r.Get(ctx, request.NamespacedName, site); err != nil {
		return reconcile.Result{}, client.IgnoreNotFound(err)
	}
	written, err := r.writePages(ctx, site)
	if err != nil {
		return reconcile.Result{}, err
	}
	if err := r.deleteOtherPages(ctx, site, written); err != nil {
		return reconcile.Result{}, err
	}
	site.Object["status"] = map[string]any{"observedGeneration": site.GetGeneration()}
	return reconcile.Result{}, r.Status().Update(ctx, site)
}

// writePages creates or updates the pages that the spec asks for, and returns their names.
func (r reconciler) writePages(ctx context.Context, site *unstructured.Unstructured) (map[string]bool, error) {
	// The schema guarantees the types, and a missing field has its zero value.
	count, _, _ := unstructured.NestedInt64(site.Object, "spec", "pages")
	title, _, _ := unstructured.NestedString(site.Object, "spec", "title")
	written := map[string]bool{}
	for number := range count {
		name := fmt.Sprint(site.GetName(), "-", number)
		page := &corev1.ConfigMap{ObjectMeta: metav1.ObjectMeta{Namespace: site.GetNamespace(), Name: name}}
		_, err := controllerutil.CreateOrUpdate(ctx, r, page, func() error {
			page.Labels = map[string]string{siteLabel: site.GetName()}
			page.Data = map[string]string{"title": title}
			return controllerutil.SetControllerReference(site, page, r.Scheme())
		})
		if err != nil {
			return nil, err
		}
		written[name] = true
	}
	return written, nil
}

func (r reconciler) deleteOtherPages(ctx context.Context, site client.Object, keep map[string]bool) error {
	var pages corev1.ConfigMapList
	if err := r.List(ctx, &pages, client.InNamespace(site.GetNamespace()), client.MatchingLabels{siteLabel: site.GetName()}); err != nil {
		return err
	}
	for _, page := range pages.Items {
		if keep[page.Name] {
			continue
		}
		if err := client.IgnoreNotFound(r.Delete(ctx, &page)); err != nil {
			return err
		}
	}
	return nil
}

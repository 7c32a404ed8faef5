// Package nodeclient provides the part of client-go's clientset that flanneld calls.
//
// The real clientset imports every Kubernetes API group, which is a quarter of the lab's
// compilation time. flanneld needs only Nodes and its own Pod.
package nodeclient

import (
	"context"

	corev1 "k8s.io/api/core/v1"
	metav1 "k8s.io/apimachinery/pkg/apis/meta/v1"
	"k8s.io/apimachinery/pkg/runtime"
	"k8s.io/apimachinery/pkg/runtime/serializer"
	"k8s.io/apimachinery/pkg/types"
	"k8s.io/client-go/gentype"
	"k8s.io/client-go/rest"
)

// Interface has the name of the clientset's type, which flanneld's source refers to.
type Interface = *Client

// Client is a client for the core API group.
type Client struct {
	rest  rest.Interface
	codec runtime.ParameterCodec
}

// NewForConfig creates a Client.
func NewForConfig(config *rest.Config) (*Client, error) {
	scheme := runtime.NewScheme()
	if err := corev1.AddToScheme(scheme); err != nil {
		return nil, err
	}
	coreConfig := rest.CopyConfig(config)
	coreConfig.APIPath = "/api"
	coreConfig.GroupVersion = &corev1.SchemeGroupVersion
	coreConfig.NegotiatedSerializer = serializer.NewCodecFactory(scheme).WithoutConversion()
	client, err := rest.RESTClientFor(coreConfig)
	if err != nil {
		return nil, err
	}
	return &Client{rest: client, codec: runtime.NewParameterCodec(scheme)}, nil
}

// CoreV1 returns the client itself, because it serves no other API group.
func (c *Client) CoreV1() *Client {
	return c
}

// Pods returns a client for the Pods of a namespace.
func (c *Client) Pods(namespace string) *gentype.Client[*corev1.Pod] {
	return gentype.NewClient("pods", c.rest, c.codec, namespace,
		func() *corev1.Pod { return &corev1.Pod{} })
}

// Nodes returns a client for Nodes.
func (c *Client) Nodes() Nodes {
	return Nodes{gentype.NewClientWithList("nodes", c.rest, c.codec, "",
		func() *corev1.Node { return &corev1.Node{} },
		func() *corev1.NodeList { return &corev1.NodeList{} })}
}

// Nodes is a client for Nodes.
type Nodes struct {
	*gentype.ClientWithList[*corev1.Node, *corev1.NodeList]
}

// PatchStatus applies a strategic merge patch to the status of a Node.
func (n Nodes) PatchStatus(ctx context.Context, name string, patch []byte) (*corev1.Node, error) {
	return n.Patch(ctx, name, types.StrategicMergePatchType, patch, metav1.PatchOptions{}, "status")
}

/** Tells the pods, containers, nodes and files that share a stream apart. */
/** The names of structured metadata that do so. A test compares them with `crates/core/records/src/origin.rs`. */
const WRITER_NAMES = `
  namespace k8s_namespace_name kubernetes_namespace_name
  pod k8s_pod_name pod_name kubernetes_pod_name
  container k8s_container_name container_name kubernetes_container_name
  node_name k8s_node_name node nodename kubernetes_host host hostname host_name
  instance service_instance_id stream log_iostream filename log_file_path
`
    .trim()
    .split(/\s+/);
/** Returns those pairs of an entry's structured metadata that tell who wrote it. */
export function writerPairs(metadata = {}) {
    return Object.entries(metadata).filter(([name]) => WRITER_NAMES.includes(name));
}

// Checks that references between the rendered objects resolve.

// Returns whether the labels satisfy the selector.
const matches = (selector, labels) => Object.entries(selector).every(([key, value]) => labels[key] === value);

function* podProblems({ metadata, spec }, find) {
  const { labels } = spec.template.metadata;
  const pod = spec.template.spec;
  if (!matches(spec.selector.matchLabels, labels)) yield 'selector does not match the pod template';
  if (!find('ServiceAccount', pod.serviceAccountName)) yield `no ServiceAccount ${pod.serviceAccountName}`;

  const volumes = pod.volumes.map(({ name }) => name);
  const containers = [...(pod.initContainers ?? []), ...pod.containers];
  const mounted = containers.flatMap(({ volumeMounts }) => volumeMounts.map(({ name }) => name));
  for (const name of mounted) if (!volumes.includes(name)) yield `no volume ${name}`;
  for (const name of volumes) if (!mounted.includes(name)) yield `volume ${name} is not mounted`;

  for (const { name, args = [], env = [] } of containers) {
    for (const [, variable] of args.join(' ').matchAll(/\$\((\w+)\)/g)) {
      if (!env.some((entry) => entry.name === variable)) yield `${name}: no variable ${variable}`;
    }
  }
  if (volumes.includes('socket')) yield* pluginProblems(pod);
}

function* pluginProblems(pod) {
  // Every declared or probed port must have a sidecar listening on it.
  const allArgs = pod.containers.flatMap(({ args }) => args);
  const listens = (port) => allArgs.some((arg) => new RegExp(`^--(http-endpoint=.*:|port=)${port}$`).test(arg));
  for (const container of pod.containers) {
    const { name, ports = [], readinessProbe, livenessProbe } = container;
    const usedPorts = [
      ...ports.map(({ containerPort }) => containerPort),
      ...(readinessProbe ? [readinessProbe.httpGet.port] : []),
      ...(livenessProbe ? [/127\.0\.0\.1\/(\d+)/.exec(livenessProbe.exec.command.at(-1))[1]] : []),
    ];
    for (const port of usedPorts) if (!listens(port)) yield `${name}: no container listens on ${port}`;
  }

  // The registration path must be the socket's path on the host.
  const registered = allArgs.find((arg) => arg.startsWith('--kubelet-registration-path='));
  const socket = pod.volumes.find(({ name }) => name === 'socket').hostPath;
  if (registered && registered.split('=')[1] !== `${socket.path}/csi.sock`) yield `${registered}: wrong socket path`;
}

function* bindingProblems({ roleRef, subjects }, find) {
  if (!find(roleRef.kind, roleRef.name)) yield `no ${roleRef.kind} ${roleRef.name}`;
  for (const { kind, name, namespace } of subjects) {
    if (find(kind, name)?.metadata.namespace !== namespace) yield `no ${kind} ${namespace}/${name}`;
  }
}

function* monitorProblems({ spec }, _, all) {
  const pods = all.flatMap(({ spec }) => (spec?.template ? [spec.template] : []));
  const found = pods.filter(({ metadata }) => matches(spec.selector.matchLabels, metadata.labels));
  const ports = found.flatMap(({ spec }) => spec.containers.flatMap(({ ports = [] }) => ports.map(({ name }) => name)));
  for (const { port } of spec.podMetricsEndpoints) if (!ports.includes(port)) yield `no port ${port}`;
}

function* classProblems({ provisioner, driver = provisioner }, find) {
  if (!find('CSIDriver', driver)) yield `no CSIDriver ${driver}`;
}

function* policyProblems({ spec }, find) {
  if (!find('ValidatingAdmissionPolicy', spec.policyName)) yield `no ValidatingAdmissionPolicy ${spec.policyName}`;
}

const PROBLEMS = {
  ClusterRoleBinding: bindingProblems,
  DaemonSet: podProblems,
  Deployment: podProblems,
  PodMonitor: monitorProblems,
  RoleBinding: bindingProblems,
  StorageClass: classProblems,
  ValidatingAdmissionPolicyBinding: policyProblems,
  VolumeGroupSnapshotClass: classProblems,
  VolumeSnapshotClass: classProblems,
};

// Returns all broken references. Secrets are not part of the chart and are checked in documents.test.js.
export function brokenReferences(all) {
  const find = (kind, name) => all.find((object) => object.kind === kind && object.metadata.name === name);
  return all.flatMap((object) => {
    const problems = PROBLEMS[object.kind]?.(object, find, all) ?? [];
    return [...problems].map((problem) => `${object.kind} ${object.metadata.name}: ${problem}`);
  });
}

// Validates objects against the Kubernetes API schemas.

import { readFileSync, readdirSync } from 'node:fs';

import { Ajv2020 as Ajv } from 'ajv/dist/2020.js';

const DIRECTORY = `${process.env.TOOLS}/schemas`;

// One function per Kubernetes version, each returning an object's validation errors.
const VALIDATORS = readdirSync(DIRECTORY).map((version) => {
  const read = (name) => JSON.parse(readFileSync(`${DIRECTORY}/${version}/${name}.json`, 'utf8'));
  const ajv = new Ajv({ strict: false, validateFormats: false });
  ajv.addSchema(read('_definitions'), '/api/_definitions.json');
  return (object) => {
    // Schema names look like clusterrole-rbac-v1 or secret-v1.
    const [, group, number] = /^(?:([^./]*)[^/]*\/)?(.*)$/.exec(object.apiVersion);
    const name = [object.kind.toLowerCase(), ...(group ? [group] : []), number].join('-');
    const validate = ajv.getSchema(name) ?? ajv.addSchema(read(name), name).getSchema(name);
    return validate(object) ? [] : [`Kubernetes ${version}: ${ajv.errorsText(validate.errors)}`];
  };
});

// The schemas do not cover custom resources.
const CUSTOM_GROUPS = /^(monitoring\.coreos\.com|(snapshot|groupsnapshot|cbt)\.storage\.k8s\.io)\//;

export function schemaErrors(all) {
  const known = all.filter(({ apiVersion }) => !CUSTOM_GROUPS.test(apiVersion));
  return known.flatMap((object) => {
    const name = `${object.kind} ${object.metadata.name}`;
    return VALIDATORS.flatMap((validate) => validate(object)).map((error) => `${name}: ${error}`);
  });
}

// Loads the .proto files, and takes TLS, the token and the cluster's name from the variables of the Python client.

import { readFileSync } from "node:fs";
import { isIP } from "node:net";
import { checkServerIdentity } from "node:tls";
import { fileURLToPath } from "node:url";
import grpc from "@grpc/grpc-js";
import protoLoader from "@grpc/proto-loader";

const OPTIONS = { "grpc.max_reconnect_backoff_ms": 1000, "grpc.enable_http_proxy": 0 };

export function load(file) {
  const path = fileURLToPath(new URL(`../../proto/paramserver/v1/${file}`, import.meta.url));
  return protoLoader.loadSync(path, { keepCase: true, longs: Number, enums: String, defaults: true });
}

/** Returns `[address, credentials, options]`, the arguments of a gRPC client for this server. */
export function clientArguments(address, environment) {
  const { PARAMSERVER_TLS_CA: ca, PARAMSERVER_TLS_KEY: key, PARAMSERVER_TLS_CERT: certificate } = environment;
  if (!ca) return [address, grpc.credentials.createInsecure(), OPTIONS];
  const name = environment.PARAMSERVER_TLS_SERVER_NAME || address.replace(/:\d+$/, "").replace(/^\[(.*)\]$/, "$1");
  // Node.js 25 rejects an IP address as the server name of a handshake. Send a placeholder, but verify the real name.
  const verify = { checkServerIdentity: (_, shown) => checkServerIdentity(name, shown) };
  const credentials = grpc.credentials.createSsl(...[ca, key, certificate].map((path) => readFileSync(path)), verify);
  return [address, credentials, { ...OPTIONS, "grpc.ssl_target_name_override": isIP(name) ? "paramserver" : name }];
}

export function metadataOf({ PARAMSERVER_TLS_CA: ca, PARAMSERVER_ACCESS_TOKEN: token }) {
  const metadata = new grpc.Metadata();
  if (ca && token) metadata.set("authorization", `Bearer ${token}`);
  return metadata;
}

export const clusterNameOf = (environment) => (environment.PARAMSERVER_CLUSTER_NAME ?? "").trim();

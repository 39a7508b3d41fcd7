// The arithmetic of the protocol: checksums, the layout of tensors, and the keys of tables. See docs/protocol.md.
// Float32Array has the machine's byte order, so this code needs a little-endian machine.

const CRC_TABLE = Uint32Array.from({ length: 256 }, (_, crc) => {
  for (let bit = 0; bit < 8; bit++) crc = (crc >>> 1) ^ (crc & 1 ? 0x82f63b78 : 0);
  return crc;
});

export function crc32c(bytes) {
  let crc = ~0;
  for (let at = 0; at < bytes.length; at++) crc = (crc >>> 8) ^ CRC_TABLE[(crc ^ bytes[at]) & 0xff];
  return ~crc >>> 0;
}

/** Returns the memory of a typed array, without copying it. */
export const bytesOf = (array) => Buffer.from(array.buffer, array.byteOffset, array.byteLength);

/** Returns the range of each tensor and of each block in the model's flat array of `size` values. */
export function layoutOf(spec) {
  let size = 0;
  const tensors = spec.tensors.map(({ name, shape, buffer }) => {
    const start = size;
    size += shape.reduce((product, length) => product * length, 1);
    return { name, shape, buffer, start, end: size };
  });
  const trained = tensors.find((tensor) => tensor.buffer)?.start ?? size;
  const blocks = [];
  for (const [first, end] of [[0, trained], [trained, size]]) {
    for (let start = first; start < end; start += spec.block_bytes / 4) {
      blocks.push({ start, end: Math.min(start + spec.block_bytes / 4, end) });
    }
  }
  return { tensors, blocks, size };
}

export const blocksOf = (shard) =>
  Array.from({ length: shard.blocks }, (_, index) => shard.first_block + index * (shard.stride || 1));

export function tablesOf(spec) {
  const optimizer = spec.optimizer.with_history ?? spec.optimizer;
  return (optimizer.with_tables?.tables ?? []).map((text) => ({ shift: 0, members: [], ...JSON.parse(text) }));
}

/** Returns the position of the stored table that holds the table `name`, and the hash of each key. */
export function locate(tables, name, keys) {
  for (const [position, { members, ...table }] of tables.entries()) {
    if (table.name === name) return { position, hashes: keys.map((key) => hashOf(checked(key, -(2n ** 63n), 2n ** 63n))) };
    const member = members.length > 1 ? members.findIndex(([own]) => own === name) : -1;
    if (member >= 0) {
      const stored = (key) => (BigInt(member) << 32n) + checked(key, 0n, BigInt(members[member][1]));
      return { position, hashes: keys.map((key) => hashOf(stored(key))) };
    }
  }
  throw new Error(`the model has no table "${name}"`);
}

function checked(key, least, end) {
  if (typeof key === "number" && !Number.isSafeInteger(key)) throw new Error(`pass the key ${key} as a BigInt`);
  if (BigInt(key) < least || BigInt(key) >= end) throw new Error(`key ${key} is not in the range ${least} to ${end - 1n}`);
  return BigInt(key);
}

export function hashOf(key) {
  let x = BigInt.asUintN(64, key);
  x = BigInt.asUintN(64, (x ^ (x >> 30n)) * 0xbf58476d1ce4e5b9n);
  x = BigInt.asUintN(64, (x ^ (x >> 27n)) * 0x94d049bb133111ebn);
  return x ^ (x >> 31n);
}

export function partOf(table, hash, parts) {
  const bucket = Number((hash * BigInt(table.buckets)) >> 64n);
  return (Math.floor((bucket * parts) / table.buckets) + table.shift) % parts;
}

/** Returns the distinct hashes that belong to a part, in ascending order. */
export const hashesIn = (table, hashes, part, parts) =>
  BigUint64Array.from(new Set(hashes)).filter((hash) => partOf(table, hash, parts) === part).sort();

/** Encodes `LookupRequest.keys` for the ascending hashes of the table at `position`. */
export function packKeys(tables, position, hashes) {
  const counts = BigUint64Array.from(tables, (_, at) => BigInt(at === position ? hashes.length : 0));
  return Buffer.concat([bytesOf(counts), bytesOf(hashes)]);
}

/** Adds the gradients of repeated keys. Returns a Map from each stored table's position to a Map from hashes to sums. */
export function sumRows(tables, rows) {
  const sums = new Map();
  for (const [name, { keys, gradients }] of Object.entries(rows)) {
    const { position, hashes } = locate(tables, name, keys);
    if (!sums.has(position)) sums.set(position, new Map());
    const [own, { dim }] = [sums.get(position), tables[position]];
    hashes.forEach((hash, at) => {
      if (gradients[at]?.length !== dim) throw new Error(`table "${name}" needs ${dim} values for key ${keys[at]}`);
      const [row, before] = [Float32Array.from(gradients[at]), own.get(hash)];
      const sum = before ? row.map((value, column) => before.sum[column] + value) : row;
      if (!sum.every(Number.isFinite)) throw new Error(`the gradient of key ${keys[at]} of "${name}" is not finite`);
      own.set(hash, { sum, count: Math.min(255, (before?.count ?? 0) + 1) });
    });
  }
  return sums;
}

/** Encodes one part's share of the result of `sumRows`. */
export function packRows(tables, sums, part, parts) {
  const batches = tables.map((table, position) => {
    const own = sums.get(position);
    if (!own) return null;
    const hashes = hashesIn(table, own.keys(), part, parts);
    const rows = Array.from(hashes, (hash) => own.get(hash));
    const counts = Buffer.from(table.admit_after > 1 ? rows.map(({ count }) => count) : []);
    return Buffer.concat([bytesOf(hashes), ...rows.map(({ sum }) => bytesOf(sum)), counts]);
  });
  const lengths = BigInt64Array.from(batches, (batch) => BigInt(batch ? batch.length : -1));
  const padded = batches.flatMap((batch) => (batch ? [batch, Buffer.alloc(-batch.length & 7)] : []));
  return Buffer.concat([bytesOf(lengths), ...padded]);
}

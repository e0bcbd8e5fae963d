// Completes dist/esm, which bundlers use: an ES module bundle cannot `require` Node's modules.
import { appendFileSync, writeFileSync } from "node:fs";

writeFileSync("dist/esm/package.json", '{ "type": "module" }\n');
appendFileSync("dist/esm/index.js", 'export * as default from "./index.js";\n');

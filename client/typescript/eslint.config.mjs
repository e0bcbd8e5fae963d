import js from "@eslint/js";
import { defineConfig } from "eslint/config";
import typescript from "typescript-eslint";

const TIMERS = ["Timeout", "Interval", "Immediate"].flatMap((one) => [`set${one}`, `clear${one}`]);

export default defineConfig(
  { ignores: ["dist", "src/openapi.ts"] },
  js.configs.recommended,
  {
    files: ["**/*.ts"],
    extends: [typescript.configs.strictTypeChecked],
    languageOptions: { parserOptions: { projectService: true } },
    rules: {
      "@typescript-eslint/no-confusing-void-expression": ["error", { ignoreArrowShorthand: true }],
      "@typescript-eslint/no-floating-promises": [
        "error",
        {
          allowForKnownSafeCalls: [
            { from: "package", package: "node:test", name: ["describe", "it"] },
          ],
        },
      ],
      "@typescript-eslint/no-unused-vars": ["error", { ignoreRestSiblings: true }],
      "@typescript-eslint/restrict-template-expressions": ["error", { allowNumber: true }],
    },
  },
  {
    // An application's tests may replace these. src/timers.ts has the real ones.
    files: ["src/**/*.ts"],
    ignores: ["src/timers.ts"],
    rules: {
      "no-restricted-globals": ["error", ...TIMERS, "performance", "queueMicrotask"],
      "no-restricted-imports": ["error", "node:timers", "node:timers/promises"],
    },
  },
);

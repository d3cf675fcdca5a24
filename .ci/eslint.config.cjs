// ESLint's recommended rules. `tsc` finds undefined names, because it knows those of the browser.
module.exports = [require("@eslint/js").configs.recommended, { rules: { "no-undef": "off", eqeqeq: "error" } }];

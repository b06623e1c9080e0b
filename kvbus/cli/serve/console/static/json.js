// The layout of JSON values. Only white space changes, because JSON.parse would round large numbers.

const TOKEN = /"[^"\\]*(?:\\.[^"\\]*)*"|[[\]{},:]|[^[\]{},:"\s]+/g;
// Deeper levels are not indented further, because the text would grow with the square of the value's size.
const MAX_INDENTS = 32;

/** Returns why the text is not JSON, or null if it is. Bytes that are not text are passed as null. */
export function jsonError(text) {
  if (text === null) return "The value is not UTF-8";
  try {
    JSON.parse(text);
    return null;
  } catch (error) {
    return error.message;
  }
}

/** Indents a JSON object or array that is on one line. Any other text is returned unchanged. */
export function indented(text) {
  if (!/^[[{][^\n]*$/.test(text) || jsonError(text)) return text;
  let depth = 0;
  return text.match(TOKEN).map((token, index, tokens) => {
    const previous = tokens[index - 1];
    const [opens, closes] = [previous === "{" || previous === "[", token === "}" || token === "]"];
    depth += opens - closes;
    // An empty object or array stays on its line.
    const lineBreak = previous === "," || opens !== closes ? `\n${"  ".repeat(Math.min(depth, MAX_INDENTS))}` : "";
    return lineBreak + (token === ":" ? ": " : token);
  }).join("");
}

/** Reverses `indented(original)` after an edit. The result has spaces after its separators if the original has any. */
export function laidOutLike(original, edited) {
  const shown = indented(original);
  if (edited === shown) return original;
  if (shown === original || jsonError(edited)) return edited;
  const space = original.match(TOKEN).join("") === original ? "" : " ";
  return edited.match(TOKEN).map((token) => (token === "," || token === ":" ? token + space : token)).join("");
}

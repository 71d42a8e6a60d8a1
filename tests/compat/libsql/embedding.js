export const DIMENSIONS = 8;
export const NUMBERS = [...Array(40).keys()];

/** Return a repeatable vector for a number. */
export const embed = (number) => Array.from({ length: DIMENSIONS }, (_, at) => Math.sin((number + 1) ** 2 * (at + 1)));

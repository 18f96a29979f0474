/** Makes the routes of a NestJS controller safe to retry. */
import {
  Body,
  ClassSerializerInterceptor,
  Controller,
  HttpCode,
  Post,
  Req,
  UseInterceptors,
} from "@nestjs/common";
import { Exclude } from "class-transformer";

import {
  type ParsedRequest,
  protect,
} from "../../examples/frameworks/protect.ts";
import {
  findPayment,
  type Order,
  pay,
  type Payment,
  refund,
} from "../../examples/frameworks/shop.ts";

class Receipt {
  /** NestJS hides this field from the first request and from a retry. */
  @Exclude()
  cardToken?: string;

  constructor(payment: Payment) {
    Object.assign(this, payment);
  }
}

@Controller()
@UseInterceptors(ClassSerializerInterceptor)
export class PaymentsController {
  @Post("payments")
  async createPayment(@Req() req: ParsedRequest, @Body() order: Order) {
    const id = await protect(req, async () => (await pay(order)).id);
    return new Receipt(findPayment(id));
  }

  @Post("refunds")
  @HttpCode(204)
  async createRefund(@Req() req: ParsedRequest, @Body() order: Order) {
    await protect(req, () => refund(order));
  }
}
